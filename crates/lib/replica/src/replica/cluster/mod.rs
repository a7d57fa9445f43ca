//! The members, their connections, and which of them should lead.

pub(super) mod leadership;
pub(super) mod member_data;
pub(super) mod members;
pub(super) mod peers;
