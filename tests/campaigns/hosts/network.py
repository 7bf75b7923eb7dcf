"""The machines of the manual, and their addresses in the campaign's own network."""

NODES = ("n1", "n2", "n3")
NEW_NODES = ("m1", "m2", "m3")
ADDRESSES = {
    "n1": "10.0.0.1",
    "n2": "10.0.0.2",
    "n3": "10.0.0.3",
    "n4": "10.0.0.4",
    "backup": "10.0.0.9",
    "m1": "10.0.0.11",
    "m2": "10.0.0.12",
    "m3": "10.0.0.13",
}
WORKSTATION = "admin"
"""The machine that runs Ansible and the object store. It is not booted: the campaign itself runs on it."""
WORKSTATION_ADDRESS = "10.0.0.254"

S3_PORT = 9000
S3_ENVIRON = {
    "AWS_ENDPOINT_URL": f"http://{WORKSTATION_ADDRESS}:{S3_PORT}",
    "AWS_ACCESS_KEY_ID": "test",
    "AWS_SECRET_ACCESS_KEY": "test",
    "AWS_REGION": "us-east-1",
    "AWS_EC2_METADATA_DISABLED": "true",
}
