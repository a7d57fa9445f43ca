//! Hash of the keys, with which operators compare members.

use raftwright_protocol::Consistency;
use raftwright_store::watcher::compacted_revision;
use raftwright_store::{Keys, Range};
use tokio::task::yield_now;

use crate::kv::read_range;
use crate::messages::{HashKvRequest, HashKvResponse, HashRequest, HashResponse};
use crate::service::Etcd;
use crate::status::Status;

impl Etcd {
    /// Returns the hash of all keys at the newest revision.
    pub(crate) async fn hash_newest(&self, _: HashRequest) -> Result<HashResponse, Status> {
        let HashKvResponse { header, hash, .. } = self.hash(HashKvRequest::default()).await?;
        Ok(HashResponse { header, hash })
    }

    /// Returns the hash of all keys at a revision. Members with the same data have the same hash.
    pub(crate) async fn hash(&self, request: HashKvRequest) -> Result<HashKvResponse, Status> {
        let revision = request.revision.max(0).cast_unsigned();
        let mut range = Range { revision, ..Range::of(Keys::prefix("")) };
        self.node.ready().await?;
        let mut hash = 0;
        // It is read in pages, so that no read delays commands for long.
        loop {
            let read = |store: &_| (read_range(store, &range), compacted_revision(store));
            let (page, compacted) = self.node.read(Consistency::Local, read).await?;
            let (newest, found) = page?;
            for record in &found.records {
                hash = crc32c::crc32c_append(hash, record.as_bytes());
            }
            match range.rest(newest, &found) {
                Some(rest) => range = rest,
                None => {
                    let revision = if range.revision == 0 { newest } else { range.revision };
                    return Ok(HashKvResponse {
                        header: self.header(newest).await?,
                        hash,
                        // etcd reports -1 before the first compaction.
                        compact_revision: if compacted == 0 { -1 } else { compacted.cast_signed() },
                        hash_revision: revision.cast_signed(),
                    });
                }
            }
            yield_now().await;
        }
    }
}
