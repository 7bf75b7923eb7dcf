"""Import and export of rows as JSON Lines or CSV."""
