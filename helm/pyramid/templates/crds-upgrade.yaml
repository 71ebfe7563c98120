{{- /*
Helm installs the files in crds/, but never upgrades them, so a hook applies them. Unlike objects of
the release, they are then neither rolled back nor deleted, and belong to no namespace.

Helm never deletes a CRD that is a hook, but Argo CD would. The lookup finds nothing in
`helm template`, so only Helm itself sees these hooks.

A hook can only change an existing object with server-side apply. Helm 3 has none, and Helm 4 does
not use it for a release that Helm 3 has installed. Such an upgrade needs the CRDs to be current.
*/}}
{{- $api := "apiextensions.k8s.io/v1" }}
{{- if and .Values.crds.upgrade .Release.IsUpgrade }}
{{- if lookup $api "CustomResourceDefinition" "" "writers.pyramid.dev" }}
{{- $operations := list }}
{{- range lookup "v1" "ConfigMap" .Release.Namespace "pyramid-operator" | dig "metadata" "managedFields" list }}
{{- $operations = append $operations .operation }}
{{- end }}
{{- $serverSide := and (has "Apply" $operations) (not (hasPrefix "v3." .Capabilities.HelmVersion.Version)) }}
{{- range $path, $_ := .Files.Glob "crds/*.yaml" }}
{{- $crd := $.Files.Get $path | fromYaml }}
{{- $installed := lookup $api "CustomResourceDefinition" "" $crd.metadata.name | dig "spec" "versions" list }}
{{- if $serverSide }}
{{- $_ := set $crd.metadata.annotations "helm.sh/hook" "pre-upgrade" }}
---
{{ toYaml $crd }}
{{- else if ne (toJson $installed) (toJson $crd.spec.versions) }}
{{- fail (printf "only Helm 4 can upgrade the CRDs, and only in a release that it has installed; run `helm show crds CHART --version %s | kubectl apply --server-side --force-conflicts -f -` and try again, or set crds.upgrade=false to keep the installed ones" $.Chart.Version) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}
