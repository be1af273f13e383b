//! Catches panics in the code under test and turns them into error messages.

use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

thread_local! {
    static LAST_MESSAGE: RefCell<Option<String>> = const { RefCell::new(None) };
    static CATCHING: RefCell<bool> = const { RefCell::new(false) };
}
static HOOK: Once = Once::new();

/// Runs `f`. A panic inside it is not printed, but returned as an error with its message and source location.
pub(crate) fn catch<T>(f: impl FnOnce() -> T) -> Result<T, String> {
    HOOK.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if CATCHING.with_borrow(|catching| *catching) {
                let message = info.payload_as_str().unwrap_or("a panic without a message");
                let location =
                    info.location().map_or_else(String::new, |l| format!(" at {}:{}", l.file(), l.line()));
                LAST_MESSAGE.with_borrow_mut(|last| *last = Some(format!("{message}{location}")));
            } else {
                previous_hook(info);
            }
        }));
    });
    let was_catching = CATCHING.replace(true);
    let result = catch_unwind(AssertUnwindSafe(f));
    CATCHING.set(was_catching);
    result.map_err(|_| LAST_MESSAGE.take().unwrap_or_else(|| "a panic".into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn catch_returns_panic_message_and_stays_usable() {
        assert_eq!(catch(|| 7), Ok(7));
        let message = catch(|| panic!("of {}", 3)).unwrap_err();
        assert!(message.starts_with("of 3 at ") && message.contains("panics.rs"), "{message}");
        assert_eq!(catch(|| 8), Ok(8));
    }
}
