//! Tests over real sockets, from a client through an outbound and an inbound proxy to an application.

mod connections;
mod demand;
mod direct_endpoints;
mod drills;
mod endings;
mod entry_points;
mod failover;
mod failover_policy;
mod forgery;
mod http;
mod internet;
mod messages;
mod outcomes;
mod pool;
mod repeats;
mod reports;
mod route_rules;
mod stale_endpoints;
mod stalls;
mod standby;
mod tcp_failover;
mod telemetry;
mod timeouts;
mod traffic_policy;
mod transparency;
mod tunnels;
