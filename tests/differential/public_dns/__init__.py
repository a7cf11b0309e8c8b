"""The public zone, with real resolvers and name servers."""
