# The proxy's own identity, so that its producer names cannot fence those of other Pods.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: orders-proxy
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: orders-proxy
data:
  haproxy.cfg: |
    global
      # The defaults follow the size of the node, not the limits of the Pod.
      nbthread 2
      maxconn 1000
      # Room for the 16 KiB of headers that the pusher accepts.
      tune.bufsize 24576
      log stdout format raw local0

    defaults
      mode http
      log global
      # The log has no text of the client, which could contain a token.
      log-format "client=%ci status=%ST termination=%ts ms=%Ta bytes=%U"
      option dontlognull
      # One request per connection. On a reused one, HAProxy reports a lost response by closing it,
      # which some clients take as a reason to resend.
      option httpclose
      option disable-h2-upgrade
      timeout http-request 10s
      timeout client 30s
      timeout connect 5s
      timeout queue 30s
      # This is longer than the pusher waits for memory and for the Writer.
      timeout server 2m

    frontend producers
      bind [::]:8080 v4v6

      # Comparing hashes reveals nothing through timing. The length is checked as well, because the
      # hash of an unset shell variable is that of the empty token.
      acl bearer req.fhdr(authorization) -m reg -i '^Bearer [!-~]{32,}$'
      acl single req.fhdr_cnt(authorization) eq 1
      acl known req.fhdr(authorization),word(2,' '),sha2(256),hex -m str -i -f /etc/tokens/sha256
      http-request deny status 401 hdr WWW-Authenticate Bearer content-type application/problem+json string '{"title":"Unauthorized","status":401,"detail":"send a valid token as Authorization: Bearer TOKEN","reason":"DENIED","effect":"NO_EFFECT","retry":false}' unless bearer single known

      # These match the path and query as sent, so no encoding or dot segment passes.
      acl append pathq -m str /v1/streams/orders/records
      acl append pathq -m reg '^/v1/streams/orders/producers/[A-Za-z0-9][A-Za-z0-9._-]*(\?(resume=[0-9]+(:|%3[Aa])[0-9]+|allow_restart=true))?$'
      acl post method POST
      http-request deny status 403 content-type application/problem+json string '{"title":"Forbidden","status":403,"detail":"this proxy forwards only appends to its streams","reason":"DENIED","effect":"NO_EFFECT","retry":false}' unless post append

      # The pusher applies the same limit to a chunked body.
      acl too_large req.hdr(content-length) -m int gt 4194304
      http-request deny status 413 content-type application/problem+json string '{"title":"Payload Too Large","status":413,"detail":"the body exceeds 4194304 bytes","reason":"INVALID","effect":"NO_EFFECT","retry":false}' if too_large

      http-request del-header Authorization
      http-request set-header Host localhost
      default_backend pusher

    backend pusher
      # An append that is sent twice is written twice.
      retries 0
      server pusher 127.0.0.1:7410 maxconn 500

      # The pusher was not reached, so a retry is safe.
      http-error status 503 hdr Retry-After 1 content-type application/problem+json string '{"title":"Service Unavailable","status":503,"detail":"the pusher is unavailable","reason":"UNAVAILABLE","effect":"NO_EFFECT","retry":true}'
      # The response was lost. Many clients resend after 502 and 504, so these become 500.
      http-error status 502 content-type application/problem+json string '{"title":"Internal Server Error","status":500,"detail":"the pusher closed the connection","reason":"UNAVAILABLE","effect":"UNKNOWN","retry":false}'
      http-error status 504 content-type application/problem+json string '{"title":"Internal Server Error","status":500,"detail":"the pusher did not respond in time","reason":"UNAVAILABLE","effect":"UNKNOWN","retry":false}'
      http-after-response set-status 500 if { status 502 504 }
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: orders-proxy
spec:
  replicas: 2
  selector:
    matchLabels:
      app: orders-proxy
  template:
    metadata:
      labels:
        app: orders-proxy
      annotations:
        pyramid.dev/append: orders
    spec:
      serviceAccountName: orders-proxy
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        # runAsNonRoot needs a number, and the image has a user name. On OpenShift, remove the next line.
        runAsUser: 65532
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: proxy
          # This image stops with SIGUSR1, after which HAProxy finishes its requests.
          image: docker.io/library/haproxy:3.0
          command: ["haproxy", "-db", "-f", "/etc/proxy/haproxy.cfg"]
          ports:
            - {name: http, containerPort: 8080}
          readinessProbe:
            tcpSocket: {port: http}
          lifecycle:
            # The Ingress needs a moment to stop sending requests to this Pod.
            preStop:
              sleep: {seconds: 5}
          resources:
            requests: {cpu: 50m, memory: 64Mi}
            limits: {memory: 256Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: ["ALL"]
          volumeMounts:
            - {name: config, mountPath: /etc/proxy, readOnly: true}
            - {name: tokens, mountPath: /etc/tokens, readOnly: true}
      volumes:
        - name: config
          configMap: {name: orders-proxy}
        - name: tokens
          secret: {secretName: orders-proxy}
---
apiVersion: v1
kind: Service
metadata:
  name: orders-proxy
spec:
  selector:
    app: orders-proxy
  ports:
    - {name: http, port: 80, targetPort: http}
---
# Set your host and the Secret with its certificate. Without TLS, the token can be read in transit.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: orders-proxy
spec:
  tls:
    - hosts: [orders.example.com]
      secretName: orders-proxy-tls
  rules:
    - host: orders.example.com
      http:
        paths:
          - path: /v1/streams
            pathType: Prefix
            backend:
              service:
                name: orders-proxy
                port: {name: http}
