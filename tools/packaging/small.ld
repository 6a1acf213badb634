/* The tables for unwinding the stack, 1.4 MB: a panic says its line and ends the process at once. */
SECTIONS { /DISCARD/ : { *(.eh_frame) *(.eh_frame_hdr) *(.gcc_except_table*) } }
INSERT AFTER .text;
