apiVersion: apps/v1
kind: Deployment
metadata: {name: resolver}
spec:
  selector: {matchLabels: {app: resolver}}
  template:
    metadata: {labels: {app: resolver}}
    spec:
      dnsPolicy: None
      dnsConfig: {nameservers: [9.9.9.9], options: [{name: ndots, value: "2"}]}
      containers:
        - name: resolver
          image: example.com/unbound:1.22
          ports:
            - {name: dns, containerPort: 5353, protocol: UDP}
            - {name: dns-tcp, containerPort: 5353, protocol: TCP}
          readinessProbe: {httpGet: {path: /ready, port: 8081, host: 192.0.2.10}}
