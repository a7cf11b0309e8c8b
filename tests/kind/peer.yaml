apiVersion: isthmus.dev/v1
kind: Peer
metadata: {name: __PEER__}
spec: {tokenSecret: peer-__PEER__}
