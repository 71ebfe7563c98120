# Runs the application only while its Subscription has unread records.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: orders-projector
  namespace: shop
spec:
  scaleTargetRef:
    name: orders-projector
  minReplicaCount: 0
  maxReplicaCount: 1
  cooldownPeriod: 300
  # An unknown lag has no sample. It is then an error instead of 0, and the application runs.
  fallback:
    failureThreshold: 3
    replicas: 1
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus-operated.monitoring:9090
        # `namespace` is that of the Writer.
        query: max(pyramid_writer_subscription_lag_records{namespace="pyramid-system",subscription="shop/orders-projector"})
        activationThreshold: "0"
        threshold: "10000"
        ignoreNullValues: "false"
