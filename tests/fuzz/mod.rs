//! Fuzzing on stable Rust: the driver, and an allocator that measures each input's memory use.
//!
//! Test binaries include this file with `#[path]`, which avoids a dependency between crates. `kv` has its own allocator, so it includes
//! only `driver.rs`.

use std::alloc::{GlobalAlloc, Layout, System};

mod driver;

#[allow(unused_imports)] // Each test binary uses a part.
pub(crate) use driver::{Budget, LAYOUT_MEMORY_BYTES, Target, reads_back, reads_back_as_text};

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

#[allow(unsafe_code)] // Every allocator is unsafe. This one hands each call to the system's as it is.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        driver::note_memory(layout.size() as isize);
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        driver::note_memory(layout.size() as isize);
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn realloc(&self, memory: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        driver::note_memory(size as isize - layout.size() as isize);
        unsafe { System.realloc(memory, layout, size) }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        driver::note_memory(-(layout.size() as isize));
        unsafe { System.dealloc(memory, layout) }
    }
}
