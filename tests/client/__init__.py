"""The Store API and its RPC client."""
