"""An agent's side of voting, auctions, gossip and broadcasts."""
