# Never scheduled: the template of the Job that restores the volume of neumann-0 to the target in UNTIL.
apiVersion: batch/v1
kind: CronJob
metadata: {name: neumann-restore}
spec:
  suspend: true
  schedule: "0 0 31 2 *"
  jobTemplate:
    spec:
      backoffLimit: 0
      template:
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 999
            runAsGroup: 999
            fsGroup: 999
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile: {type: RuntimeDefault}
          containers:
          - name: restore
            image: neumann
            args: [neumann-admin, restore, $(UNTIL_FLAG), $(UNTIL)]
            env:
            - {name: UNTIL_FLAG, value: --until} # or --until-name, or --until-index
            - {name: NEUMANN_NODE__ID, value: neumann-0}
            - {name: NEUMANN_SECURITY__TLS_CERT_FILE, value: /run/neumann/neumann-0.pem}
            - {name: NEUMANN_SECURITY__TLS_KEY_FILE, value: /run/neumann/neumann-0.key}
            - {name: TMPDIR, value: /var/tmp}
            envFrom: [{secretRef: {name: neumann-s3}}]
            resources: {requests: {cpu: 500m, memory: 512Mi}} # a ResourceQuota refuses a pod without them
            securityContext:
              readOnlyRootFilesystem: true
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
            volumeMounts:
            - {name: data, mountPath: /var/lib/neumann}
            - {name: config, mountPath: /etc/neumann}
            - {name: secrets, mountPath: /run/neumann}
            - {name: tmp, mountPath: /var/tmp}
          volumes:
          - {name: data, persistentVolumeClaim: {claimName: data-neumann-0}}
          - {name: config, configMap: {name: neumann}}
          - {name: secrets, secret: {secretName: neumann, defaultMode: 0440}}
          - {name: tmp, emptyDir: {}}
