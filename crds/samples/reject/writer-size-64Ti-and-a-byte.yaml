# rejected by a rule: storage.size must be at most 64Ti
apiVersion: pyramid.dev/v1
kind: Writer
metadata:
  name: billing
spec:
  storage:
    size: "70368744177665"
  objectStore:
    bucket: acme-events
