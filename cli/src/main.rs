//! Entry point of the `isthmus` binary. The implementation is in the `cli` library.

/// The data path allocates per request, and mimalloc makes it a few percent faster.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    cli::configure_allocator();
    cli::run(std::env::args_os())
}
