{{- if include "p2pkv.enabled" . }}
{{- $labels := merge (include "p2pkv.labels" . | fromYaml) (.Values.monitoring.labels | default dict) }}
{{- if .Values.monitoring.podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "p2pkv.name" . }}
  labels: {{- include "p2pkv.strings" $labels | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "p2pkv.labels" . | nindent 6 }}
  podMetricsEndpoints:
    - port: http
      interval: 15s
      authorization:
        credentials: {name: {{ quote .Values.keySecret }}, key: token}
      relabelings:
        - {action: replace, targetLabel: job, replacement: p2pkv-{{ .Values.cluster }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name]}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "p2pkv.name" . }}
  labels: {{- include "p2pkv.strings" $labels | nindent 4 }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "p2pkv.name" . }}-dashboard
  labels: {{- include "p2pkv.strings" (merge (dict) $labels (dict "grafana_dashboard" "1")) | nindent 4 }}
data:
  p2pkv.json: {{ .Files.Get "files/dashboard.json" | quote }}
{{- end }}
{{- end }}
