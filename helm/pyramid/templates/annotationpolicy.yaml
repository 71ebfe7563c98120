{{- if .Values.injector.enabled }}
# Warns about Pods with Pyramid annotations that do not trigger the webhook, which suggests a typo.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pyramid-pod-annotations
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    matchPolicy: Equivalent
    resourceRules:
      - apiGroups: [""]
        apiVersions: ["v1"]
        operations: ["CREATE"]
        resources: ["pods"]
        scope: Namespaced
    namespaceSelector:
      {{- include "pyramid.injectedNamespaces" . | nindent 6 }}
  matchConditions:
    - name: asks-for-nothing
      expression: >-
        has(object.metadata.annotations) &&
        !('pyramid.dev/subscriptions' in object.metadata.annotations) &&
        !('pyramid.dev/append' in object.metadata.annotations) &&
        !('pyramid.dev/outbox' in object.metadata.annotations) &&
        !('pyramid.dev/kafka' in object.metadata.annotations)
  validations:
    - expression: >-
        !object.metadata.annotations.exists(name,
        name.startsWith('pyramid.dev/') && name != 'pyramid.dev/inject')
      message: >-
        the pod has pyramid.dev annotations but gets no pusher: only pyramid.dev/subscriptions,
        pyramid.dev/append, pyramid.dev/outbox and pyramid.dev/kafka request one
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pyramid-pod-annotations
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  policyName: pyramid-pod-annotations
  validationActions: ["Warn"]
---
# Warns about Pyramid annotations that are on a workload, but not on its Pod template, about those on
# the template that request no pusher, and about a password in an annotation.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: pyramid-workload-annotations
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  failurePolicy: Ignore
  matchConstraints:
    matchPolicy: Equivalent
    resourceRules:
      - apiGroups: ["apps"]
        apiVersions: ["v1"]
        operations: ["CREATE", "UPDATE"]
        resources: ["deployments", "statefulsets", "daemonsets", "replicasets"]
        scope: Namespaced
      - apiGroups: ["batch"]
        apiVersions: ["v1"]
        operations: ["CREATE", "UPDATE"]
        resources: ["jobs", "cronjobs"]
        scope: Namespaced
    namespaceSelector:
      {{- include "pyramid.injectedNamespaces" . | nindent 6 }}
  matchConditions:
    # Controllers copy annotations to ReplicaSets and Jobs, and no user would see those warnings.
    - name: has-no-controller
      expression: >-
        !object.metadata.?ownerReferences.orValue([]).exists(it, it.?controller.orValue(false))
  variables:
    # The workload itself, or the Job template of a CronJob.
    - name: inner
      expression: dyn(object).spec.?jobTemplate.orValue(dyn(object))
    - name: pod
      expression: variables.inner.spec.template.?metadata.?annotations.orValue({})
  validations:
    - expression: >-
        [dyn(object), variables.inner].map(it, it.?metadata.?annotations.orValue({})).all(own,
        own.all(name, !name.startsWith('pyramid.dev/') ||
        name in variables.pod && variables.pod[name] == own[name]))
      messageExpression: >-
        'pyramid.dev annotations only work on the Pod template; move them to spec.' +
        (request.kind.kind == 'CronJob' ? 'jobTemplate.spec.' : '') + 'template.metadata.annotations'
    - expression: >-
        ['subscriptions', 'append', 'outbox', 'kafka'].exists(it, 'pyramid.dev/' + it in variables.pod) ||
        !variables.pod.exists(name, name.startsWith('pyramid.dev/') && name != 'pyramid.dev/inject')
      message: >-
        the Pod template has pyramid.dev annotations but gets no pusher: only pyramid.dev/subscriptions,
        pyramid.dev/append, pyramid.dev/outbox and pyramid.dev/kafka request one
    # The webhook refuses such Pods, but only the workload's events would show that.
    - expression: >-
        !('pyramid.dev/outbox-url' in variables.pod) ||
        !variables.pod['pyramid.dev/outbox-url'].matches(
        '(?i)://[^/?]*:[^/?]*@|[?&]password=|(password|oauth_client_secret|scram_(client|server)_key)=[^&]')
      message: >-
        pyramid.dev/outbox-url has a password, so the Pods will be refused; change that password, and
        keep it only in the Secret of pyramid.dev/outbox-secret
    - expression: >-
        !('pyramid.dev/outbox-url' in variables.pod) ||
        !variables.pod['pyramid.dev/outbox-url'].matches('://.*[/?].*@')
      message: >-
        pyramid.dev/outbox-url has an @ after the host, so the Pods will be refused; write it as %40, or,
        if it follows a password, change that password and keep it only in the Secret of pyramid.dev/outbox-secret
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: pyramid-workload-annotations
  labels:
    {{- include "pyramid.labels" . | nindent 4 }}
spec:
  policyName: pyramid-workload-annotations
  validationActions: ["Warn"]
{{- end }}
