"""The archive of finished runs, and the file format that it shares with exports."""
