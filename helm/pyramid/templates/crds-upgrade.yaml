{{- /*
Helm installs the files in crds/, but never upgrades them, so a hook applies them. Unlike objects of
the release, they are then neither rolled back nor deleted, and belong to no namespace.

Helm never deletes a CRD that is a hook, but Argo CD would. The lookup finds nothing in
`helm template`, so only Helm itself sees these hooks.
*/}}
{{- if and .Values.crds.upgrade .Release.IsUpgrade }}
{{- if lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" "writers.pyramid.dev" }}
{{- range $path, $_ := .Files.Glob "crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- $_ := set $crd.metadata.annotations "helm.sh/hook" "pre-upgrade" }}
---
{{ toYaml $crd }}
{{- end }}
{{- end }}
{{- end }}
