{{- define "p2pkv.name" -}}
{{ if not (contains "p2pkv" .Release.Name) }}p2pkv-{{ end }}{{ .Release.Name }}
{{- end }}

{{- define "p2pkv.labels" -}}
app.kubernetes.io/name: p2pkv
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "p2pkv.drainSeconds" -}}
{{ .Values.drainSeconds | default (add 60 (mul 4 (add .Values.memoryGiB .Values.disk.limitGiB))) | int }}
{{- end }}

{{/* Fields as variables. By toJson, since Helm prints large numbers with an exponent. */}}
{{- define "p2pkv.variables" }}
{{- range $field, $value := . }}
  P2PKV_{{ $field | replace "." "__" | upper }}: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}
{{- end }}
{{- end }}
