# Example: a cluster of three servers on Kubernetes. Build the image by the Containerfile, and name it
# below. First create the secret that its servers and clients share:
#
#   kubectl create secret generic raft --from-literal=secret="$(head -c 24 /dev/urandom | base64)"
#
# etcd clients in the same namespace use http://raft-client:2379. They are refused until there is a password:
#
#   kubectl exec raft-0 -- raft user set admin --role root
#   echo PASSWORD | kubectl exec -i raft-0 -- raft user password admin
#   kubectl exec raft-0 -- raft user require-logins
#
# Whoever can read the network of the pods can read the passwords. For https, mount a certificate for the
# names raft-client and raft-0.raft to raft-2.raft, and replace --http-allow-plaintext by --cert and --key.
apiVersion: v1
kind: Service
metadata:
  name: raft
  labels: {app: raft}
spec:
  clusterIP: None
  # The members must find each other before they are ready.
  publishNotReadyAddresses: true
  selector: {app: raft}
  ports:
    - {name: raft, port: 9990}
    - {name: client, port: 2379}
    - {name: health, port: 9991}
---
# Unlike the first service, this one leads only to servers that are ready.
apiVersion: v1
kind: Service
metadata:
  name: raft-client
spec:
  selector: {app: raft}
  ports:
    - {name: client, port: 2379}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raft
spec:
  serviceName: raft
  replicas: 3
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: raft}
  template:
    metadata:
      labels: {app: raft}
    spec:
      terminationGracePeriodSeconds: 30
      # Variables such as RAFT_CLIENT_PORT would look like misspelt settings.
      enableServiceLinks: false
      securityContext: {runAsNonRoot: true, runAsUser: 9990, runAsGroup: 9990, fsGroup: 9990}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: raft}
      containers:
        - name: raft
          image: raft
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: RAFT_SECRET
              valueFrom:
                secretKeyRef: {name: raft, key: secret}
          # A new cluster needs all three with empty volumes. With one address in --cluster, run once:
          # kubectl exec raft-0 -- raft init
          args:
            - server
            - --cluster=raft-0.raft:9990,raft-1.raft:9990,raft-2.raft:9990
            - --listen=$(POD_NAME).raft:9990
            - --bind=0.0.0.0:9990
            - --http=0.0.0.0:2379
            - --http-allow-plaintext
            - --health=0.0.0.0:9991
          ports:
            - {name: raft, containerPort: 9990}
            - {name: client, containerPort: 2379}
            - {name: health, containerPort: 9991}
          livenessProbe:
            httpGet: {path: /livez, port: health}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            timeoutSeconds: 5
            periodSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 20Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raft
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app: raft}
