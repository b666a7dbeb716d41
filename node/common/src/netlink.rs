//! Reads the results of netlink requests.

use std::time::Duration;

use futures_util::{Stream, TryStreamExt};
use rtnetlink::Error;

const ATTEMPTS: usize = 20;
const PAUSE: Duration = Duration::from_millis(10);

/// The errno of an error that the kernel returned.
pub fn errno(error: &Error) -> Option<i32> {
    match error {
        Error::NetlinkError(message) => message.to_io().raw_os_error(),
        _ => None,
    }
}

/// Collects a dump of links or addresses. The kernel interrupts such a dump if one of them changes, so it is repeated.
pub async fn whole<T, S>(dump: impl Fn() -> S) -> Result<Vec<T>, Error>
where
    S: Stream<Item = Result<T, Error>>,
{
    for _ in 1..ATTEMPTS {
        match dump().try_collect().await {
            // The socket first needs to receive the rest of the interrupted dump.
            Err(Error::IncompleteDump) => tokio::time::sleep(PAUSE).await,
            result => return result,
        }
    }
    dump().try_collect().await
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn interrupted_dump_is_repeated() {
        let calls = Cell::new(0);
        let dump = || {
            let is_first = calls.replace(calls.get() + 1) == 0;
            futures_util::stream::iter([
                Ok(1),
                if is_first { Err(Error::IncompleteDump) } else { Ok(2) },
            ])
        };
        assert_eq!(whole(dump).await.unwrap(), [1, 2]);
    }
}
