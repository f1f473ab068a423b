# Schedules backups on a second volume of each replica (docs/backup.md). To add the volume to an
# existing installation, see "Volumes" in docs/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: kvctrl}
    patch: |
      - op: add
        path: /spec/volumeClaimTemplates/-
        value:
          apiVersion: v1
          kind: PersistentVolumeClaim
          metadata: {name: backup}
          spec: {accessModes: [ReadWriteOnce], volumeMode: Filesystem, resources: {requests: {storage: 50Gi}}}
      - {op: add, path: /spec/template/spec/containers/0/volumeMounts/-, value: {name: backup, mountPath: /backup}}
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: KVCTRL_BACKUP_DIR, value: /backup/kvctrl}}
