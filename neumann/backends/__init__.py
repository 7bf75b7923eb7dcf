"""Where repositories are stored: a directory, a host over ssh, or an S3 bucket."""
