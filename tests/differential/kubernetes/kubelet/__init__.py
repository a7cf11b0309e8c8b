"""A stand-in for the kubelet, the scheduler and the container runtime. It knows nothing about Isthmus."""
