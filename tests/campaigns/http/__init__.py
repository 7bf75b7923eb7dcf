"""HTTP clients that follow the guide, behind a load balancer, while leaders fail and writes are paused."""
