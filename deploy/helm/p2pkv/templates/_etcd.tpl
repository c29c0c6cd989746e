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

{{/* Prints the members' names in DNS, as JSON. */}}
{{- define "p2pkv.etcdHosts" }}
{{- $hosts := list }}
{{- range until 3 }}
{{- $hosts = append $hosts (printf "%s-%d.%s" (include "p2pkv.etcdName" $) . (include "p2pkv.etcdDomain" $)) }}
{{- end }}
{{- toJson $hosts }}
{{- end }}
