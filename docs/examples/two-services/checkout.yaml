# The first service. It stores about five orders per second, and publishes each in the same transaction.
apiVersion: v1
kind: ConfigMap
metadata:
  name: checkout
data:
  sell.sql: |
    SELECT (ARRAY['ann', 'bob', 'eve'])[1 + floor(random() * 3)] AS customer, ceil(random() * 1000) AS cents \gset
    BEGIN;
    INSERT INTO orders VALUES (:'customer', :cents);
    SELECT pyramid_publish('orders', key => :'customer', value => json_build_object('customer', :'customer', 'cents', :cents));
    COMMIT;
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: checkout
spec:
  selector:
    matchLabels: {app: checkout}
  template:
    metadata:
      labels: {app: checkout}
      annotations:
        pyramid.dev/outbox: orders
        pyramid.dev/outbox-secret: checkout-db
    spec:
      automountServiceAccountToken: false
      containers:
        - name: checkout
          image: docker.io/library/postgres:18
          command:
            - sh
            - -c
            - |
              trap 'exit 0' INT TERM
              while :; do
                psql --quiet --set ON_ERROR_STOP=1 --file /checkout/sell.sql "$DATABASE_URL" >/dev/null
                sleep 0.2
              done
          env:
            - name: DATABASE_URL
              valueFrom:
                secretKeyRef: {name: checkout-db, key: uri}
          resources:
            requests: {cpu: 50m, memory: 16Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - {name: sql, mountPath: /checkout}
      volumes:
        - name: sql
          configMap: {name: checkout}
