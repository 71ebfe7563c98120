# The Node.js that runs the TypeScript sample. `make examples-all` installs it with micromamba.
channels:
  - conda-forge
dependencies:
  - nodejs=24.16.0
