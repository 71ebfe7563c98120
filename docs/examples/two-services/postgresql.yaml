# A PostgreSQL server for evaluation, with a database and a role for each of the two services.
# Do not keep real data in it: it has one replica, no TLS and well-known passwords.
apiVersion: v1
kind: ConfigMap
metadata:
  name: postgresql
data:
  databases.sql: |
    CREATE ROLE checkout LOGIN PASSWORD 'checkout-secret';
    CREATE DATABASE checkout OWNER checkout;
    CREATE ROLE projector LOGIN PASSWORD 'projector-secret';
    CREATE DATABASE projector OWNER projector;
    \connect checkout checkout
    CREATE TABLE orders (customer text NOT NULL, cents integer NOT NULL);
---
apiVersion: v1
kind: Secret
metadata:
  name: checkout-db
stringData:
  uri: postgresql://checkout:checkout-secret@postgresql/checkout?sslmode=disable
---
apiVersion: v1
kind: Secret
metadata:
  name: projector-db
stringData:
  uri: postgresql://projector:projector-secret@postgresql/projector?sslmode=disable
---
apiVersion: v1
kind: Service
metadata:
  name: postgresql
spec:
  selector: {app: postgresql}
  ports:
    - {name: postgresql, port: 5432}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: postgresql
spec:
  serviceName: postgresql
  selector:
    matchLabels: {app: postgresql}
  template:
    metadata:
      labels: {app: postgresql}
    spec:
      automountServiceAccountToken: false
      containers:
        - name: postgresql
          image: docker.io/library/postgres:18
          env:
            - {name: POSTGRES_PASSWORD, value: postgres-secret}
          # The server opens its port only once the databases exist.
          readinessProbe:
            exec:
              command: [pg_isready, --host, 127.0.0.1, --username, postgres]
            periodSeconds: 3
            timeoutSeconds: 10
          resources:
            requests: {cpu: 100m, memory: 256Mi}
          volumeMounts:
            - {name: data, mountPath: /var/lib/postgresql}
            - {name: setup, mountPath: /docker-entrypoint-initdb.d}
      volumes:
        - name: setup
          configMap: {name: postgresql}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 1Gi}
