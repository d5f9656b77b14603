//! Shrinks the browser's module by replacing its panic functions with traps, like `wasm-snip`. Browsers would not show
//! the panic messages anyway. Uses walrus, which wasm-bindgen already depends on.

use std::ops::Range;

use walrus::{
    ConstExpr, Data, DataKind, FunctionBuilder, FunctionId, FunctionKind, Module,
    ir::{Instr, Value},
    passes::gc,
};

/// Substrings of the symbol names of functions that report a panic and never return.
const PANICS: [&str; 8] = [
    "]::panicking::",
    "]::option::expect_failed",
    "]::option::unwrap_failed",
    "]::result::unwrap_failed",
    "slice_index_fail",
    "slice_error_fail",
    "capacity_overflow",
    "handle_alloc_error",
];

/// A substring of the symbol names of `Debug` implementations. They can be removed because only panic messages use
/// `{:?}`, as wasm/tests/messages.rs checks.
const DEBUG: &str = "::fmt::Debug>::fmt";

/// The suffix and the maximum length by which source file paths are recognized in data segments.
const PATH_END: &[u8] = b".rs";
const PATH_BYTES_MAX: u32 = 256;

const WORD_BYTES: u32 = 4;

/// Replaces each panic function by a trap, and removes everything that only these functions used. The module must still
/// have the names of its functions.
pub(crate) fn forget(module: &mut Module) {
    let functions: Vec<_> = module.funcs.iter().map(|function| function.id()).collect();
    for id in functions {
        if is_panic(module, id) {
            trap(module, id);
        }
    }
    forget_places(module);
    gc::run(module);
}

/// Zeroes the source locations of panics. Each is a [`std::panic::Location`]: the address and length of a path, the
/// line, and the column. Nothing reads them any more, and as zeros they take no space in the module.
fn forget_places(module: &mut Module) {
    let mut places = Vec::new();
    for data in module.data.iter() {
        let Some(start) = start_of(data) else {
            continue;
        };
        let unaligned = start.next_multiple_of(WORD_BYTES) - start;
        let words = data.value.get(unaligned as usize..).unwrap_or_default();
        let (words, _) = words.as_chunks::<{ WORD_BYTES as usize }>();
        for (at, place) in (start + unaligned..)
            .step_by(WORD_BYTES as usize)
            .zip(words.windows(4))
        {
            let [path, path_bytes, _line, _column] =
                [0, 1, 2, 3].map(|n| u32::from_le_bytes(place[n]));
            let path = path..path.saturating_add(path_bytes);
            if path_bytes <= PATH_BYTES_MAX && is_path(module, &path) {
                places.push(at..at + 4 * WORD_BYTES);
                places.push(path);
            }
        }
    }
    let parts: Vec<_> = module.data.iter().map(|data| data.id()).collect();
    for id in parts {
        let data = module.data.get_mut(id);
        let Some(start) = start_of(data) else {
            continue;
        };
        for place in &places {
            let range = range_in(start, place);
            if let Some(bytes) = range.and_then(|range| data.value.get_mut(range)) {
                bytes.fill(0);
            }
        }
    }
}

/// Returns whether the memory range `path` holds the path of a source file.
fn is_path(module: &Module, path: &Range<u32>) -> bool {
    module.data.iter().any(|data| {
        let range = start_of(data).and_then(|start| range_in(start, path));
        let bytes = range.and_then(|range| data.value.get(range));
        bytes.is_some_and(|bytes| {
            bytes.ends_with(PATH_END) && bytes.iter().all(u8::is_ascii_graphic)
        })
    })
}

/// Returns the memory address at which a data segment is loaded.
fn start_of(data: &Data) -> Option<u32> {
    match data.kind {
        DataKind::Active {
            offset: ConstExpr::Value(Value::I32(start)),
            ..
        } => Some(start.cast_unsigned()),
        _ => None,
    }
}

fn range_in(start: u32, place: &Range<u32>) -> Option<Range<usize>> {
    let first = place.start.checked_sub(start)? as usize;
    Some(first..first + place.len())
}

fn is_panic(module: &Module, id: FunctionId) -> bool {
    let function = module.funcs.get(id);
    let FunctionKind::Local(local) = &function.kind else {
        return false;
    };
    let name = function.name.as_deref().unwrap_or_default();
    let body = &local.block(local.entry_block()).instrs;
    let comes_back = !matches!(body.last(), Some((Instr::Unreachable(_), _)));
    let is_panic = !comes_back && PANICS.iter().any(|part| name.contains(part));
    is_panic || name.contains(DEBUG)
}

fn trap(module: &mut Module, id: FunctionId) {
    let ty = module.types.get(module.funcs.get(id).ty());
    let (params, results) = (ty.params().to_vec(), ty.results().to_vec());
    let arguments = params.iter().map(|&ty| module.locals.add(ty)).collect();
    let mut builder = FunctionBuilder::new(&mut module.types, &params, &results);
    builder.func_body().unreachable();
    module.funcs.get_mut(id).kind = FunctionKind::Local(builder.local_func(arguments));
}
