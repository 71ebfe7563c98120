# The programs that build and check the documentation site. `make docs` installs them with micromamba.
channels:
  - conda-forge
dependencies:
  - lychee=0.23.0
  - mdbook=0.5.2
