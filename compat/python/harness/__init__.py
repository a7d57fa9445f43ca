"""Code that the checks share. Each file in the folder above is one check."""
