"""Tests the release scripts, the scripts in the published archive and the conditions of the workflow. `make lint` runs it.

It needs no build, registry or cluster. `make release-test` covers those.
"""

import hashlib
import json
import os
import re
import shutil
import subprocess
import tempfile
import tomllib
import unittest
from pathlib import Path

import yaml

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
CANDIDATE = f"{VERSION}-rc.1"
REGISTRY = "registry.example.com/acme"
PAGES = ["README.md", "docs/start/kubernetes.md", "docs/guides/install.md"]

# Stands in for the tools of the quickstart, and records their calls.
TOOL = """#!/usr/bin/env bash
echo "${0##*/} $*" >>"$CALLS"
case "${0##*/} $*" in
"uname -sm") echo "$SYSTEM" ;;
"docker info"*) echo 4000000000 ;;
"kind get clusters") echo pyramid ;;
"kubectl get --raw /version") echo '"minor": "34",' ;;
"kubectl get statefulset"*) echo "${WRITER_IMAGE:-}" ;;
"kubectl apply -f -") cat ;;
*"--username projector --no-align --tuples-only") echo "${CENTS:-$(grep -c '' "$CALLS")}" ;;
*"--username projector"*"--command"*) echo "${PROJECTED:-ann 300}" ;;
*"--username checkout"*"--command"*) echo "ann 300" ;;
esac
"""


def run(*command, cwd=ROOT, **variables):
    return subprocess.run(command, cwd=cwd, env=os.environ | variables, text=True, capture_output=True, stdin=subprocess.DEVNULL)


def write_program(path, text):
    path.parent.mkdir(exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


class ScriptTest(unittest.TestCase):
    def setUp(self):
        self.dir = Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.files = self.dir / "files"

    def try_step(self, *arguments, **options):
        defaults = dict(OUT=str(self.dir), REGISTRY=REGISTRY, PLAIN_HTTP="", TAG=f"v{CANDIDATE}", DOWNLOAD_URL=self.files.as_uri())
        return run(HERE / "release.sh", *arguments, **defaults | options)

    def step(self, *arguments, **options):
        result = self.try_step(*arguments, **options)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout

    def copy(self, *names):
        for name in names:
            (self.dir / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, self.dir / name)


class Versions(ScriptTest):
    def test_tag_is_the_version_or_a_candidate_for_it(self):
        for suffix in ["", "-rc.1", "-rc.10"]:
            self.assertEqual(self.step("check", TAG=f"v{VERSION}{suffix}"), f"version {VERSION}{suffix}, registry {REGISTRY}\n")
        suffixes = ["0", "-rc", "-rc1", "-rc.0", "-rc.01", "-rc.1+a", "-beta.1"]
        for tag in [VERSION, "v99.0.0-rc.1", f"v{VERSION.replace('.', 'x')}", *(f"v{VERSION}{it}" for it in suffixes)]:
            self.assertIn(f"the tag is {tag}, but", self.try_step("check", TAG=tag).stderr)

    def test_only_the_build_sees_the_version_of_a_candidate(self):
        self.copy("Cargo.toml", "Cargo.lock")
        foreign = f'\n[[package]]\nname = "foreign"\nversion = "{VERSION}"\nsource = "registry"\n'
        lock = (ROOT / "Cargo.lock").read_text() + foreign
        (self.dir / "Cargo.lock").write_text(lock)
        failing_build = "mkdir seen && cp Cargo.* seen && exit 7"
        self.assertEqual(self.try_step("with_version", "sh", "-c", failing_build, cwd=self.dir).returncode, 7)

        def seen(name):
            return tomllib.loads((self.dir / "seen" / name).read_text())

        self.assertEqual(seen("Cargo.toml")["workspace"]["package"]["version"], CANDIDATE)
        expected = [it if "source" in it else it | {"version": CANDIDATE} for it in tomllib.loads(lock)["package"]]
        self.assertEqual(seen("Cargo.lock")["package"], expected)
        self.assertEqual((self.dir / "Cargo.lock").read_text(), lock)
        self.assertEqual((self.dir / "Cargo.toml").read_text(), (ROOT / "Cargo.toml").read_text())

    def test_edit_during_a_build_is_kept(self):
        self.copy("Cargo.toml", "Cargo.lock")
        self.step("with_version", "sh", "-c", "echo '# edited' >>Cargo.toml", cwd=self.dir)
        self.assertEqual((self.dir / "Cargo.toml").read_text(), (ROOT / "Cargo.toml").read_text() + "# edited\n")

    def test_version_that_a_killed_build_has_left_is_refused(self):
        self.copy("Cargo.toml", "Cargo.lock")
        self.try_step("with_version", "sh", "-c", "kill -KILL $PPID", cwd=self.dir, TMPDIR=str(self.dir))
        self.assertIn(f"has the version {CANDIDATE}, but a candidate is only a tag", self.try_step("check", cwd=self.dir).stderr)

    def test_all_images_of_the_chart_have_one_tag(self):
        self.step("chart")
        for tag, value in [(CANDIDATE, ""), ("custom", "custom")]:
            values = f"--set=defaultWriter.spec.objectStore.bucket=events,image.tag={value}"
            chart = run(".tools/helm", "template", self.files / f"pyramid-{CANDIDATE}.tgz", "--kube-version=1.34.0", values)
            expected = {f"{REGISTRY}/pyramid{it}:{tag}" for it in ["", "-operator", "-pusher", "-writer"]}
            self.assertEqual(set(re.findall(r'[iI]mage: "(.+)"', chart.stdout)), expected, chart.stderr)


class Pages(ScriptTest):
    def test_each_release_replaces_the_downloads_of_the_last(self):
        self.copy("Cargo.toml", *PAGES)
        for version in [CANDIDATE, f"{VERSION}-rc.2"]:
            self.step("docs", cwd=self.dir, TAG=f"v{version}", DOWNLOAD_URL=f"https://example.com/v{version}")
            for page in PAGES:
                text = (self.dir / page).read_text()
                self.assertEqual(set(re.findall(r"https://example\.com/v(.+?)/", text)), {version}, page)
                self.assertNotIn("published yet", text)


class PublishedQuickstart(ScriptTest):
    def setUp(self):
        super().setUp()
        for platform in ["linux-amd64", "linux-arm64", "darwin-arm64"]:
            write_program(self.dir / platform / "pyramid", f"#!/bin/sh\necho {platform}\n")
            self.step("cli", self.dir / platform, platform)
        self.step("quickstart")
        run("tar", "-xzf", self.files / f"pyramid-{CANDIDATE}-quickstart.tar.gz", cwd=self.dir).check_returncode()
        self.root = self.dir / f"pyramid-{CANDIDATE}"
        self.cli = self.root / "bin/pyramid"
        for tool in ["docker", "helm", "kind", "kubectl", "uname"]:
            write_program(self.dir / "tools" / tool, TOOL)

    def quickstart(self, system="Linux x86_64", **variables):
        path = f"{self.dir / 'tools'}:{os.environ['PATH']}"
        return run(self.root / "docs/start/quickstart.sh", PATH=path, CALLS=str(self.dir / "calls"), SYSTEM=system, **variables)

    def calls(self):
        return (self.dir / "calls").read_text()

    def test_installs_the_release_without_compiling(self):
        for system, platform in [("Linux x86_64", "linux-amd64"), ("Linux aarch64", "linux-arm64"), ("Darwin arm64", "darwin-arm64")]:
            result = self.quickstart(system, WRITER_IMAGE=f"{REGISTRY}/pyramid-writer:{CANDIDATE}")
            self.assertEqual(result.returncode, 0, result.stderr)
            self.assertEqual(run(self.cli).stdout, f"{platform}\n")
        self.assertNotRegex(self.calls(), "(docker buildx build|kind load).*/pyramid")
        self.assertIn(f"helm upgrade --install pyramid oci://{REGISTRY}/charts/pyramid --version {CANDIDATE} --plain-http=false ", self.calls())
        self.assertIn(f"docker run --rm {REGISTRY}/pyramid:{CANDIDATE} sql postgresql\n", self.calls())
        samples = "".join(path.read_text() for path in (self.root / "docs/examples/kubernetes").glob("*.yaml"))
        self.assertEqual(set(re.findall(r"image: (\S*pyramid\S*)", samples)), {f"{REGISTRY}/pyramid{it}:{CANDIDATE}" for it in ["", "-orders"]})

    def test_changed_cli_is_refused(self):
        archive = self.files / f"pyramid-{CANDIDATE}-linux-amd64.tar.gz"
        shutil.copy(self.files / f"pyramid-{CANDIDATE}-linux-arm64.tar.gz", archive)
        result = self.quickstart()
        self.assertIn(f"has the SHA-256 {hashlib.sha256(archive.read_bytes()).hexdigest()} instead of", result.stderr)
        self.assertEqual((result.returncode, list(self.cli.parent.iterdir())), (1, []))

    def test_system_without_a_cli_gets_the_rest(self):
        result = self.quickstart("Darwin x86_64")
        self.assertIn("has no CLI for darwin-amd64", result.stderr)
        self.assertEqual((result.returncode, self.cli.exists()), (0, False))

    def test_old_orders_or_unequal_totals_are_no_success(self):
        script = self.root / "docs/start/quickstart.sh"
        script.write_text(script.read_text().replace("timeout_seconds=600", "timeout_seconds=2"))
        result = self.quickstart(CENTS="7")
        self.assertIn("the projector receives no orders", result.stderr)
        self.assertEqual(result.returncode, 1)
        result = run(self.root / "docs/examples/two-services/compare.sh", "0", PATH=f"{self.dir / 'tools'}:{os.environ['PATH']}",
                     CALLS=str(self.dir / "calls"), PROJECTED="ann 600")
        self.assertEqual((result.returncode, result.stdout), (1, "checkout:  ann 300\nprojector: ann 600\n"))
        self.assertTrue(self.calls().endswith("scale deployment/checkout --replicas=1\n"))

    def test_cluster_of_another_version_is_not_changed(self):
        result = self.quickstart(WRITER_IMAGE=f"localhost/pyramid-writer:{VERSION}")
        self.assertIn("the cluster runs another version", result.stderr)
        self.assertNotRegex(self.calls(), "helm|apply")


class Start(ScriptTest):
    def start(self, writer, *arguments):
        """Returns the result of the step for a CLI that works, and a Writer's image with this script."""
        write_program(self.dir / "cli/pyramid", f"#!/bin/sh\necho pyramid {CANDIDATE}\n")
        self.step("cli", self.dir / "cli", "linux-amd64")
        write_program(self.dir / "pyramid-writer", f"#!/bin/sh\n{writer}\n")
        (self.dir / "manifest.json").write_text(json.dumps([{"Layers": ["layer.tar"]}]))
        build = "mkdir -p images/amd64 && tar -cf layer.tar pyramid-writer && tar -cf images/amd64/pyramid-writer.tar layer.tar manifest.json"
        run("sh", "-c", build, cwd=self.dir).check_returncode()
        return self.try_step("start", "amd64", *arguments)

    def test_program_must_run_with_the_version_of_the_tag(self):
        def writer(version, then):
            return f'[ "$1" != --version ] || exec echo pyramid-writer {version}\n{then}'

        serves = "echo ready; exec sleep 600"
        for script, arguments, error in [
            (writer(CANDIDATE, serves), [], None),
            (writer(VERSION, serves), ["prebuilt"], None),
            (writer(VERSION, serves), [], f"instead of version {CANDIDATE}"),
            (writer(CANDIDATE, "echo no allocator; exit 1"), [], "did not start: no allocator"),
            ("kill -ILL $$", [], "pyramid-writer does not run"),
        ]:
            result = self.start(script, *arguments)
            self.assertEqual(result.returncode, 1 if error else 0, result)
            self.assertIn(error or "pyramid-writer has started", result.stdout + result.stderr)


class Acceptance(unittest.TestCase):
    """Covers what the cluster scenario `acceptance::` cannot plant."""

    def call(self, commands):
        functions = (ROOT / "docs/start/acceptance.sh").read_text().removesuffix('main "$@"\n')
        return run("bash", "-c", f"{functions}\nerrors=/dev/null round=1 job=a acknowledgements=\n{commands}").stdout

    def test_replaced_producer_cannot_hide_a_loss(self):
        def result(later_log):
            return self.call(f"""
                trap 'echo "$result"' EXIT
                count=3 step_seconds_max=0
                is_producer_done() {{ false; }}
                own() {{ printf '0 10 11\\n1 20 21\\n'; }}
                is_acknowledged 1
                is_producer_done() {{ true; }}
                producer_log() {{ printf '{later_log}\\n{{"orders":3}}'; }}
                finish_producer
                result=PASS""")

        self.assertEqual(result(r"0 10 11\n1 20 21\n2 30 31"), "PASS\n")
        self.assertEqual(result("2 50 51"), "PASS\n")
        self.assertEqual(result(r"1 40 41\n2 50 51"), "FAIL\n")

    def test_version_has_no_part_of_an_address(self):
        for image, expected in [
            ("10.1.2.3:5000/pyramid-writer:0.1.0-rc.1-acme@sha256:12", "0.1.0-rc.1"),
            ("10.1.2.3/pyramid-writer@sha256:12", "unknown"),
            ("10.1.2.3/pyramid-writer", "unknown"),
        ]:
            self.assertEqual(self.call(f"image_version {image}"), f"{expected}\n")


class Workflow(ScriptTest):
    JOBS = yaml.safe_load((ROOT / ".github/workflows/release.yml").read_text())["jobs"]

    def successful_jobs(self, tag, **outcomes):
        """Applies GitHub's rules for `needs` and `if`. A job that runs succeeds, unless `outcomes` names it."""
        results = {}
        ancestors = {}
        for name, job in self.JOBS.items():
            needs = job.get("needs", [])
            needs = [needs] if isinstance(needs, str) else needs
            ancestors[name] = set(needs).union(*(ancestors[it] for it in needs))
            condition = job.get("if", "True").removeprefix("${{").removesuffix("}}")
            is_allowed = "cancelled()" in condition or all(results[it] == "success" for it in ancestors[name])
            for old, new in {"&&": "and", "||": "or", "!": "not ", "cancelled()": "False", "github.ref_name": repr(tag)}.items():
                condition = condition.replace(old, new)
            condition = re.sub(r"needs\.(\w+)\.result", lambda it: repr(results[it[1]] if it[1] in needs else ""), condition)
            runs = is_allowed and eval(f"({condition})", {"contains": str.__contains__})
            results[name] = outcomes.get(name, "success") if runs else "skipped"
        return {name for name, result in results.items() if result == "success"}

    def test_candidate_skips_only_the_suites(self):
        self.assertEqual(self.successful_jobs("v0.1.0"), set(self.JOBS))
        self.assertEqual(self.successful_jobs("v0.1.0-rc.1"), set(self.JOBS) - {"suites"})

    def test_no_other_job_starts_before_the_audit(self):
        self.assertIn("make audit", [it.get("run") for it in self.JOBS["check"]["steps"]])
        self.assertEqual(self.successful_jobs("v0.1.0", check="failure"), set())

    def test_released_tag_is_not_pushed_again(self):
        scripts = [it.get("run") for it in self.JOBS["publish"]["steps"]]
        guard = scripts[scripts.index("make release-push") - 1]
        for gh, code in [("echo v0.1.0-rc.10", 0), ("echo v0.1.0-rc.1", 1), ("exit 4", 4)]:
            write_program(self.dir / "gh", f"#!/bin/sh\n{gh}\n")
            result = run("bash", "-ec", guard, PATH=f"{self.dir}:{os.environ['PATH']}", TAG="v0.1.0-rc.1")
            self.assertEqual(result.returncode, code, gh)

    def test_failure_or_timeout_stops_all_later_steps(self):
        steps = ["publish", "sign", "published", "docs"]
        for tag in ["v0.1.0", "v0.1.0-rc.1"]:
            for job in self.successful_jobs(tag):
                for outcome in ["failure", "cancelled"]:
                    later = steps[steps.index(job) :] if job in steps else steps
                    self.assertEqual(self.successful_jobs(tag, **{job: outcome}) & set(later), set(), (tag, job, outcome))


if __name__ == "__main__":
    unittest.main()
