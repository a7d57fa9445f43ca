"""Code that the Python checks share. Each file in the parent directory is one check."""
