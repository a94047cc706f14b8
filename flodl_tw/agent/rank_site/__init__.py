"""Code that runs in the ranks' Python, which may lack flodl-tw. It imports only the standard library."""
