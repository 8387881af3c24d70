"""The live agents of a mesh: their cards, membership events, and a cached roster."""
