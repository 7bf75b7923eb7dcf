"""HTTP clients that follow the guide, behind nginx, while the leaders of a real cluster fail."""
