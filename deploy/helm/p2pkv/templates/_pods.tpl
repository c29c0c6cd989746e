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

{{/* Prints the fields that their containers share. */}}
{{- define "p2pkv.container" -}}
{{- $tag := kindIs "invalid" .Values.image.tag | ternary "" (include "p2pkv.text" .Values.image.tag) -}}
image: {{ .Values.image.repository }}:{{ $tag | default .Chart.AppVersion }}
{{- with .Values.image.pullPolicy }}
imagePullPolicy: {{ . }}
{{- end }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}
