# The workload's `app` label. Defaults to the release name.
app: ""
# Who may call it, as <namespace>/<service account>. An empty list admits no caller.
callers: []
# Paths that no caller may request. This also closes the workload's opaque TCP ports.
deniedPaths: []
