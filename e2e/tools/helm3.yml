# The previous major version of Helm, with which the chart is also tested. `make api-tools` installs it.
channels:
  - conda-forge
dependencies:
  - kubernetes-helm=3.19.0
