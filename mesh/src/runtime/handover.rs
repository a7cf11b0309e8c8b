//! A daemon's part in a hot restart: its listening sockets and runtime state go to a new process, and it finishes its
//! connections. The state is global, because it concerns the whole process. All of it is inert until the `isthmus`
//! binary enables it, which also starts the processes and carries the messages.

mod drain;
mod phase;
mod sockets;
mod state;

pub use drain::{
    finish_replaced, limit_exit_wait, linger, wait_for_last_request, wait_until_retired, wait_until_unused,
};
pub use phase::{HANDOVER, HandoverPhases, TakeoverStatus};
pub(crate) use sockets::inherit_socket;
pub use sockets::{
    SharedListener, has_inherited_sockets, inherit_unix_listener, list_listeners, set_inherited_sockets,
};
pub use state::{
    RuntimeState, add_takeover_conditions, carry_state, export_state, flush_state, forget_state, import_state,
    inherited_state,
};
pub(crate) use state::{add_flush, list_unmet_conditions};
