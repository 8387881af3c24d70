"""The checks of `streammesh doctor`. They only read, and each finding suggests a fix."""
