//! Operating system specific code. The Linux and macOS modules provide the same items.

#[cfg(target_os = "linux")]
mod linux;
#[cfg(target_os = "linux")]
pub use linux::set_user_timeout;
#[cfg(target_os = "linux")]
pub(crate) use linux::*;

#[cfg(target_os = "macos")]
mod macos;
#[cfg(target_os = "macos")]
pub use macos::set_user_timeout;
#[cfg(target_os = "macos")]
pub(crate) use macos::*;
