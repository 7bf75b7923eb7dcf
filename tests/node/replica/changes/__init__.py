"""The recent changes, as watches and transactions use them."""
