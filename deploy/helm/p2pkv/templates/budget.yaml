{{- if and (include "p2pkv.enabled" .) .Values.minAvailable }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "p2pkv.name" . }}
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
spec:
  minAvailable: {{ .Values.minAvailable }}  # the hosts less one
  selector:
    matchLabels: {{- include "p2pkv.labels" . | nindent 6 }}
{{- end }}
