# An hourly backup of the cluster of kubernetes.yaml. The Secret `tidelog-backup` has DESTINATION, and as needed KEEP, ARGS and AWS_*.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: tidelog-backup
spec:
  schedule: "0 * * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: { app: tidelog-backup }
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          automountServiceAccountToken: false
          securityContext: { runAsNonRoot: true, runAsUser: 710, runAsGroup: 710, fsGroup: 710 }
          containers:
            - name: backup
              image: localhost/tidelog
              imagePullPolicy: IfNotPresent
              command:
                - sh
                - -ec
                - |
                  tidelog backup create --to "$DESTINATION" $ARGS
                  tidelog backup prune --from "$DESTINATION" --keep "${KEEP:-14d}"
              envFrom:
                - secretRef: { name: tidelog-backup }
              env:
                - name: TIDELOG_CLUSTER
                  value: tidelog-0.tidelog:7101,tidelog-1.tidelog:7101,tidelog-2.tidelog:7101
                - { name: TIDELOG_TLS_CA, value: /etc/tidelog-admin/ca.pem }
                - { name: TIDELOG_TLS_CERT, value: /etc/tidelog-admin/client-admin.pem }
                - { name: TIDELOG_TLS_KEY, value: /etc/tidelog-admin/client-admin.key }
              resources:
                requests: { cpu: 500m, memory: 512Mi }
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: { drop: [ALL] }
                seccompProfile: { type: RuntimeDefault }
              volumeMounts:
                - { name: tls, mountPath: /etc/tidelog-admin }
          volumes:
            - name: tls
              secret: { secretName: tidelog-admin, defaultMode: 0440 }
