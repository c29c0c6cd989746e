{{/* Prints the fields that the pods of the nodes and of etcd share. */}}
{{- define "p2pkv.pod" -}}
# Process 1 would miss a SIGTERM that comes before it has installed its handler.
shareProcessNamespace: true
# A Service named p2pkv-data would set P2PKV_DATA_PORT.
enableServiceLinks: false
automountServiceAccountToken: false
{{- with .Values.priorityClassName }}
priorityClassName: {{ quote . }}
{{- end }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
securityContext:
  {{- if kindIs "invalid" .Values.user }}
  runAsNonRoot: true
  {{- else }}
  {{- $user := int .Values.user }}
  runAsNonRoot: {{ ne $user 0 }}
  runAsUser: {{ $user }}
  runAsGroup: {{ $user }}
  fsGroup: {{ $user }}
  {{- end }}
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{/* Prints the fields that their containers share. It takes the capabilities that one needs. */}}
{{- define "p2pkv.container" -}}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]{{ with . }}, add: {{ toJson . }}{{ end }}}
{{- end }}

{{/* Prints resources so that they continue a map in braces. */}}
{{- define "p2pkv.furtherResources" }}
{{- range $name, $amount := . }}, {{ quote $name }}: {{ include "p2pkv.text" $amount | quote }}{{ end }}
{{- end }}
