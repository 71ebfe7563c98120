# A server-side apply can create an object with any deletionTimestamp. With a year after 9999, the
# API server cannot read that object again, and fails every list of its kind in the whole cluster.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pyramid-object-metadata
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
      - apiGroups: ["pyramid.dev"]
        apiVersions: ["*"]
        operations: ["CREATE"]
        resources: ["*"]
  validations:
    - expression: "!has(object.metadata.deletionTimestamp)"
      message: a new object cannot have metadata.deletionTimestamp; remove it from the manifest
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pyramid-object-metadata
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  policyName: pyramid-object-metadata
  validationActions: ["Deny"]
