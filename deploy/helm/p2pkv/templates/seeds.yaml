{{- if and (include "p2pkv.enabled" .) (include "p2pkv.ownEtcd" .) }}
# Engines find the nodes by this name, so they need no access to etcd.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "p2pkv.shortName" . }}-nodes
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "p2pkv.labels" . | nindent 4 }}
  ports:
    - {name: control, port: {{ include "p2pkv.controlPort" . }}}
{{- end }}
