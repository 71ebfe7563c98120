"""Builds the images that the guides name, from the Python of this machine.

Usage: guides.py DIRECTORY IMAGE=SCRIPT...

Writes DIRECTORY/images.tar in the format of `docker save`. Each image runs its script.
"""

import hashlib
import io
import json
import os
import platform
import re
import subprocess
import sys
import sysconfig
import tarfile
from importlib.metadata import PackageNotFoundError, distribution
from pathlib import Path

PACKAGES = ["fastapi", "flask", "psycopg", "psycopg-binary", "psycopg-pool", "uvicorn"]
UNUSED_DIRECTORIES = re.compile(r"site-packages|dist-packages|test|idlelib|ensurepip|config-.*")


def standard_library():
    for directory, children, files in os.walk(sysconfig.get_path("stdlib")):
        children[:] = [it for it in children if not UNUSED_DIRECTORIES.fullmatch(it)]
        yield from (os.path.join(directory, it) for it in files if ".opt-" not in it)


def package_files(name):
    """Yields the files of a package and of its dependencies."""
    try:
        package = distribution(name)
    except PackageNotFoundError:
        return  # Only another platform needs it.
    yield from (os.path.normpath(it.locate()) for it in package.files)
    for requirement in package.requires or []:
        if "extra" not in requirement.partition(";")[2]:
            yield from package_files(re.match(r"[\w.-]+", requirement)[0])


def write_layer(path, scripts):
    python = os.path.realpath(sys.executable)
    files = {python, f"{sys.prefix}/pyvenv.cfg", *standard_library()}
    files.update(file for name in PACKAGES for file in package_files(name))
    linked = subprocess.run(["ldd", python, *(it for it in files if it.endswith(".so"))], capture_output=True, text=True)
    files.update(map(os.path.normpath, re.findall(r"(/\S+) \(0x", linked.stdout)))
    targets = {it: it for it in files if os.path.isfile(it)} | {f"/app/{Path(it).name}": it for it in scripts}

    def add(name, kind, link=""):
        entry = tarfile.TarInfo(str(name).lstrip("/"))
        entry.type, entry.mode, entry.linkname = kind, 0o755, link
        layer.addfile(entry)

    with tarfile.open(path, "w") as layer:
        link = f"{sys.prefix}/bin/python3"
        for directory in sorted({parent for it in [link, *targets] for parent in Path(it).parents[:-1]}):
            add(directory, tarfile.DIRTYPE)
        add(link, tarfile.SYMTYPE, python)
        for target, source in sorted(targets.items()):
            entry, status = tarfile.TarInfo(target.lstrip("/")), os.stat(source)
            # Python uses a compiled file only if its source has kept its time.
            entry.size, entry.mtime, entry.mode = status.st_size, int(status.st_mtime), 0o755
            with open(source, "rb") as file:
                layer.addfile(entry, file)


def write_images(directory, *arguments):
    scripts = dict(it.split("=") for it in arguments)
    layer = Path(directory, "layer.tar")
    write_layer(layer, scripts.values())
    digest = hashlib.sha256(layer.read_bytes()).hexdigest()
    documents = {"manifest.json": []}
    for number, (image, script) in enumerate(scripts.items()):
        command = ["python3", f"/app/{Path(script).name}"]
        documents[f"{number}.json"] = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "config": {"User": "65532:65532", "Env": [f"PATH={sys.prefix}/bin"], "Cmd": command},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
        }
        documents["manifest.json"].append({"Config": f"{number}.json", "RepoTags": [image], "Layers": [layer.name]})
    with tarfile.open(Path(directory, "images.tar"), "w") as archive:
        archive.add(layer, layer.name)
        for name, document in documents.items():
            entry, content = tarfile.TarInfo(name), json.dumps(document).encode()
            entry.size = len(content)
            archive.addfile(entry, io.BytesIO(content))


write_images(*sys.argv[1:])
