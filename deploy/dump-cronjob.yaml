# Dumps the databases `bank` and `shop` each night: see docs/database-backups.md. It needs:
#
# - Verdict's image with the client programs of your databases. pg_dump must not be older than its server:
#       FROM verdict
#       USER root
#       RUN apt-get update && apt-get install -y --no-install-recommends postgresql-client mariadb-client
#       USER 7401:7401
# - the Secret `verdict-dump`, with an admin's certificate and the connection strings:
#       kubectl create secret generic verdict-dump --from-file=ca.pem,admin.pem,admin.key,bank.dsn,shop.dsn
# - the PersistentVolumeClaim `verdict-dumps`.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: verdict-dump
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        spec:
          restartPolicy: Never
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 7401
            fsGroup: 7401
            seccompProfile: { type: RuntimeDefault }
          containers:
            - name: dump
              image: verdict-with-clients
              command:
                - sh
                - -c
                - >-
                  exec verdict point dump bank shop --to /dumps/`date +%FT%H%M%S`
                  --dsn-file bank=/secrets/bank.dsn --dsn-file shop=/secrets/shop.dsn
              env:
                # The addresses that `helm install` has printed.
                - { name: VERDICT_NODES, value: "verdict:7401" }
                - { name: VERDICT_CA, value: /secrets/ca.pem }
                - { name: VERDICT_CERT, value: /secrets/admin.pem }
                - { name: VERDICT_KEY, value: /secrets/admin.key }
              securityContext:
                allowPrivilegeEscalation: false
                capabilities: { drop: [ALL] }
              volumeMounts:
                - { name: dumps, mountPath: /dumps }
                - { name: secrets, mountPath: /secrets }
          volumes:
            - name: dumps
              persistentVolumeClaim: { claimName: verdict-dumps }
            - name: secrets
              secret: { secretName: verdict-dump, defaultMode: 0440 }
