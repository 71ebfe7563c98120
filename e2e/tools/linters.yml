# The linters and type checkers for Python, JavaScript and TypeScript. `make lint` installs them with micromamba.
channels:
  - conda-forge
dependencies:
  - biome=2.4.10
  - mypy=2.3.0
  - nodejs=24.16.0
  - python=3.11
  - ruff=0.16.9
  - typescript=5.9.3
