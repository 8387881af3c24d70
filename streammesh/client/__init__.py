"""The async client, `Mesh`, and its connection settings."""
