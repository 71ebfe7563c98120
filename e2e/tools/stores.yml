# The object stores of `make stores-test`. tools.mk pins the two that conda-forge lacks.
channels:
  - conda-forge
dependencies:
  - garage=2.2.0
  - minio-server=2025.01.20.14.49.07
