//! Provides a macro for streams that change only how bytes are read.

/// Implements `AsyncWrite` by delegating to the stream that `$inner` selects.
macro_rules! delegate_writes {
    (|$this:ident| $inner:expr) => {
        fn poll_write(
            self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            data: &[u8],
        ) -> Poll<io::Result<usize>> {
            let $this = self.get_mut();
            Pin::new($inner).poll_write(cx, data)
        }

        fn poll_write_vectored(
            self: Pin<&mut Self>,
            cx: &mut Context<'_>,
            data: &[IoSlice<'_>],
        ) -> Poll<io::Result<usize>> {
            let $this = self.get_mut();
            Pin::new($inner).poll_write_vectored(cx, data)
        }

        fn is_write_vectored(&self) -> bool {
            true
        }

        fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            let $this = self.get_mut();
            Pin::new($inner).poll_flush(cx)
        }

        fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
            let $this = self.get_mut();
            Pin::new($inner).poll_shutdown(cx)
        }
    };
}

pub(crate) use delegate_writes;
