{{/* Is empty if the nodes use an etcd that the chart does not run. */}}
{{- define "p2pkv.ownEtcd" -}}
{{ if not .Values.etcd.endpoints }}true{{ end }}
{{- end }}

{{- define "p2pkv.etcdName" -}}
{{ include "p2pkv.shortName" . }}-etcd
{{- end }}

{{- define "p2pkv.etcdLabels" -}}
app.kubernetes.io/name: p2pkv-etcd
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "p2pkv.etcdDomain" -}}
{{ include "p2pkv.etcdName" . }}.{{ .Release.Namespace }}.svc
{{- end }}

{{- define "p2pkv.etcdMembers" -}}
{{ .Values.etcd.members | default 1 }}
{{- end }}

{{/* Prints the nodes' endpoints: first the Service, and then each member. */}}
{{- define "p2pkv.etcdEndpoints" -}}
{{- $domain := include "p2pkv.etcdDomain" . -}}
https://any-{{ $domain }}:2379
{{- range until (int (include "p2pkv.etcdMembers" .)) }},https://{{ include "p2pkv.etcdName" $ }}-{{ . }}.{{ $domain }}:2379{{ end }}
{{- end }}

{{/* Prints the volume for the chart's certificates. It keeps a pod from starting while one is missing. */}}
{{- define "p2pkv.etcdCertificates" -}}
secretName: {{ include "p2pkv.etcdName" . }}
defaultMode: 288  # 0440
items: [{key: ca.crt, path: ca.crt}, {key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
{{- end }}

{{/*
Begins the names of the members' claims. It has their number, because a single member that found its
data among three would stay a cluster by itself, beside that of the other two.
*/}}
{{- define "p2pkv.etcdData" -}}
data{{ include "p2pkv.etcdMembers" . }}
{{- end }}

{{/* Prints the objects of the given `kind` that have the given `labels`, as JSON. */}}
{{- define "p2pkv.find" }}
{{- $labels := fromYaml .labels }}
{{- $found := list }}
{{- range (lookup "v1" .kind .namespace "").items }}
{{- $own := pick (.metadata.labels | default dict) "app.kubernetes.io/name" "app.kubernetes.io/instance" }}
{{- if deepEqual $own $labels }}{{ $found = append $found . }}{{ end }}
{{- end }}
{{- toJson $found }}
{{- end }}

{{/* Is empty if etcd's data go into an emptyDir. A running etcd stays as it is, whatever classes come or go. */}}
{{- define "p2pkv.etcdVolume" }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "p2pkv.etcdName" .) }}
{{- $volume := false }}
{{- if kindIs "bool" .Values.etcd.volume }}
{{- $volume = .Values.etcd.volume }}
{{- else if .Values.etcd.storageClass }}
{{- $volume = true }}
{{- else if $running }}
{{- $volume = $running.spec.volumeClaimTemplates }}
{{- else }}
{{- /* Without a cluster to ask, as under `helm template`, there is not even an empty list. */}}
{{- $classes := lookup "storage.k8s.io/v1" "StorageClass" "" "" }}
{{- $volume = empty $classes }}
{{- range $classes.items }}
{{- $marks := pick (.metadata.annotations | default dict) "storageclass.kubernetes.io/is-default-class" "storageclass.beta.kubernetes.io/is-default-class" }}
{{- if has "true" (values $marks) }}{{ $volume = true }}{{ end }}
{{- end }}
{{- end }}
{{- if $volume }}true{{ end }}
{{- end }}
