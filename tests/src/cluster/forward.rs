//! For backends that wrap another one.

/// Defines a method that calls the same method of the field `back`.
macro_rules! forward {
    (fn $name:ident(&self $(, $arg:ident: $kind:ty)*) $(-> $result:ty)?) => {
        fn $name(&self $(, $arg: $kind)*) $(-> $result)? { self.back.$name($($arg),*) }
    };
    (fn $name:ident(&mut self $(, $arg:ident: $kind:ty)*) $(-> $result:ty)?) => {
        fn $name(&mut self $(, $arg: $kind)*) $(-> $result)? { self.back.$name($($arg),*) }
    };
}

pub(super) use forward;
