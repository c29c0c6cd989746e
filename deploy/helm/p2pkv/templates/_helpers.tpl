{{- define "p2pkv.name" -}}
{{ if not (contains "p2pkv" .Release.Name) }}p2pkv-{{ end }}{{ .Release.Name }}
{{- end }}

{{/* Begins the names of Services and of the StatefulSet, for which Kubernetes has stricter rules. */}}
{{- define "p2pkv.shortName" -}}
{{- $name := include "p2pkv.name" . -}}
{{ regexMatch "^[a-z][a-z0-9-]{0,46}$" $name | ternary $name (print "p2pkv-" (sha256sum $name | trunc 10)) }}
{{- end }}

{{/* Prints the nodes' control port. Without a value, they take that of the image. */}}
{{- define "p2pkv.controlPort" -}}
{{ .Values.ports.control | default 7400 }}
{{- end }}

{{- define "p2pkv.labels" -}}
app.kubernetes.io/name: p2pkv
app.kubernetes.io/instance: {{ quote .Release.Name }}
{{- end }}

{{- define "p2pkv.drainSeconds" -}}
{{ .Values.drainSeconds | default (add 60 (mul 4 (add .Values.memoryGiB .Values.disk.limitGiB))) | int }}
{{- end }}

{{/*
Prints the metadata_limit_bytes of a large node in MiB, by the rule of `p2pkv init`. It is empty
where the pod has room for the node's default, which is an eighth of the memory.
*/}}
{{- define "p2pkv.metadataMiB" }}
{{- $isGiven := hasKey (include "p2pkv.config" . | fromJson) "metadata_limit_bytes" }}
{{- if and (gt (int .Values.memoryGiB) 64) (not $isGiven) (not (include "p2pkv.hasFormerLimits" .)) }}
{{- max 8192 (mul .Values.memoryGiB 32) }}
{{- end }}
{{- end }}

{{/* Is empty if the chart is switched off. */}}
{{- define "p2pkv.enabled" -}}
{{ if ne (toString .Values.enabled) "false" }}true{{ end }}
{{- end }}

{{/* Prints a value as text. It uses toJson, since Helm prints large numbers with an exponent. */}}
{{- define "p2pkv.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{/* Prints a map of labels or annotations, whose values Kubernetes takes only as strings. */}}
{{- define "p2pkv.strings" -}}
{{- $strings := dict }}
{{- range $name, $value := . }}
{{- if not (kindIs "invalid" $value) }}
{{- $_ := set $strings $name (include "p2pkv.text" $value) }}
{{- end }}
{{- end }}
{{- toYaml $strings }}
{{- end }}

{{/* Prints `config` as JSON with dotted names, whether it was written with those or in tables. */}}
{{- define "p2pkv.config" -}}
{{- $fields := dict }}
{{- range $name, $value := .Values.config }}
{{- if kindIs "map" $value }}
{{- range $field, $inner := $value }}
{{- if not (kindIs "invalid" $inner) }}{{ $_ := set $fields (print $name "." $field) $inner }}{{ end }}
{{- end }}
{{- else if not (kindIs "invalid" $value) }}
{{- $_ := set $fields $name $value }}
{{- end }}
{{- end }}
{{- toJson $fields }}
{{- end }}

{{/*
Prints fields as variables. YAML reads `ucx: off` as false, so booleans become on and off again,
which a node takes for true and false as well.
*/}}
{{- define "p2pkv.variables" }}
{{- range $field, $value := . }}
{{- if kindIs "bool" $value }}{{ $value = ternary "on" "off" $value }}{{ end }}
  P2PKV_{{ $field | replace "." "__" | upper }}: {{ include "p2pkv.text" $value | quote }}
{{- end }}
{{- end }}
