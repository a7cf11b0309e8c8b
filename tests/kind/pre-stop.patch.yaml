# Without a mesh, a pod that exits immediately drops requests: Kubernetes takes a moment to reroute them.
spec:
  template:
    spec:
      containers:
        - name: app
          lifecycle: {preStop: {sleep: {seconds: 5}}}
