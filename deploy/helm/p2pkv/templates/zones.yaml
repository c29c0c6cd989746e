{{- if and (include "p2pkv.enabled" .) (.Values.zone).byHost }}
# A configuration file for each host. It is in no checksum, so a new host restarts no other node.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "p2pkv.name" . }}-zones
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
data:
  {{- range $host, $zone := .Values.zone.byHost }}
  {{ quote $host }}: {{ print "zone = " (include "p2pkv.text" $zone | quote) | quote }}
  {{- end }}
{{- end }}
