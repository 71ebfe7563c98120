# Checks every night that the Writer "default" can be recovered from its bucket. The job reads the
# newest objects and a sample of the others, and changes nothing. Fill in the values from the Writer's
# spec.objectStore, then apply it in the Writer's namespace.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: pyramid-restore-drill
spec:
  schedule: "17 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          # Without credentialsSecretRef, use the Writer's service account instead, and remove
          # PYRAMID_STORE_CREDENTIALS and the volume "s3". On AKS, also give this Pod the label
          # azure.workload.identity/use: "true".
          # serviceAccountName: default-writer
          securityContext:
            runAsNonRoot: true
            seccompProfile:
              type: RuntimeDefault
          containers:
            - name: pyramid
              image: localhost/pyramid:0.1.0
              args: ["verify", "--max-staleness", "30m"]
              env:
                # For gs://BUCKET or az://ACCOUNT/CONTAINER, remove PYRAMID_STORE_REGION.
                - {name: PYRAMID_OBJECT_STORE, value: "s3://my-events"}
                - {name: PYRAMID_STORE_PREFIX, value: pyramid-system/default}
                - {name: PYRAMID_STORE_REGION, value: eu-north-1}
                # If the Writer has objectStore.endpoint:
                # - {name: PYRAMID_STORE_ENDPOINT, value: "https://s3.example.com"}
                # If it has caConfigMapRef, also mount that ConfigMap, and name its file:
                # - {name: PYRAMID_STORE_CA, value: /etc/pyramid/store-ca/ca.crt}
                - {name: PYRAMID_STORE_CREDENTIALS, value: /etc/pyramid/s3}
                - {name: PYRAMID_KEK_FILE, value: /etc/pyramid/kek}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 1Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: ["ALL"]
              volumeMounts:
                - {name: s3, mountPath: /etc/pyramid/s3, readOnly: true}
                - {name: kek, mountPath: /etc/pyramid/kek, readOnly: true}
          volumes:
            - name: s3
              secret: {secretName: bucket}
            # Preferably, use a Secret created from your backup of the key, so that the backup is
            # tested too.
            - name: kek
              secret: {secretName: default-writer-kek}
