/* The layout of the guest's disk, which is also its layout in memory: the boot sector, and then the
   program. The zeroed variables are stored too, so that the boot sector need not clear them. */
OUTPUT_FORMAT(binary)
SECTIONS {
    .disk 0x7c00 : {
        *(.boot) *(.init) *(.text .text.*) *(.rodata .rodata.*) *(.data .data.*) *(.bss .bss.*) *(COMMON)
        . = ALIGN(512);
    }
    /DISCARD/ : { *(*) }
}
program_sectors = SIZEOF(.disk) / 512 - 1;
ASSERT(program_sectors <= 127, "the BIOS cannot load the program with one request")
