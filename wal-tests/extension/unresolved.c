/* A library that needs a function that no process has, for the test `extensions`. */
int absent_function(void);

int sqlite3_extension_init(void) {
    return absent_function();
}
