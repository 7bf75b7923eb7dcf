"""What the clients of a cluster did and heard, as a file, and the judges of it. Pure; uses no product
code."""
