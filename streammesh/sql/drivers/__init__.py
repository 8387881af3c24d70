"""One driver for each database library. A driver's module is imported only if the application uses that library."""
