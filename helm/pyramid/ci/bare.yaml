# Disables everything that is optional.
operator: {replicas: 1}
writerNamespaces: ["*"]
defaultWriter: {create: false}
injector: {enabled: false}
networkPolicy: {enabled: false}
crds: {upgrade: false}
