# Warns when a Stream's readers or appenders begin to name only other namespaces. Such a list is valid,
# but is usually meant to extend the default, which it replaces.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pyramid-stream-access
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    matchPolicy: Equivalent
    resourceRules:
      - apiGroups: ["pyramid.dev"]
        apiVersions: ["v1"]
        operations: ["CREATE", "UPDATE"]
        resources: ["streams"]
        scope: Namespaced
  variables:
    # The names of the lists that shut out the Stream's namespace, in the new and in the old object.
    - name: foreign
      expression: >-
        [dyn(object), dyn(oldObject)].map(stream, ['appenders', 'readers'].filter(list,
        stream != null && has(stream.spec) && list in stream.spec && size(stream.spec[list]) > 0 &&
        stream.spec[list].all(it, !(it[?'namespace'].orValue('') in ['', request.namespace]))))
    - name: added
      expression: variables.foreign[0].filter(list, !(list in variables.foreign[1]))
  validations:
    - expression: size(variables.added) == 0
      messageExpression: >-
        "no service account of the Stream's own namespace is in " +
        variables.added.map(list, 'spec.' + list).join(' or ') +
        '; a list replaces the default, so add {serviceAccount: "*"} to keep their access'
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pyramid-stream-access
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  policyName: pyramid-stream-access
  validationActions: ["Warn"]
