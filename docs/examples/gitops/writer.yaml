# The default Writer, declared in Git. Install the chart with defaultWriter.create=false.
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: default
  namespace: pyramid-system
  annotations:
    pyramid.dev/is-default-writer: "true"
    # Removing the file from Git must not stop the Writer.
    argocd.argoproj.io/sync-options: Prune=false,Delete=false,SkipDryRunOnMissingResource=true
    kustomize.toolkit.fluxcd.io/prune: disabled
spec:
  replicas: 3
  allowedStreams:
    from: All
  objectStore:
    bucket: my-events
    region: eu-north-1
    credentialsSecretRef:
      name: events-bucket
  encryption:
    keySecretRef:
      name: events-kek
