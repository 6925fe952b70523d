/* The boot sector of the guest's disk. It loads the rest of the program, enters protected mode, and
   starts guest.c as a Multiboot loader would, with the argument vmpool.commands. */

    .section .boot, "ax"
    .code16
    ljmp $0, $1f
1:  xor %ax, %ax
    mov %ax, %ds
    mov %ax, %ss
    mov $0x7c00, %sp
    cld

    mov $0x42, %ah /* Read from the boot drive, whose number is in %dl. */
    mov $read_request, %si
    int $0x13
    jc failed

    mov $0xe801, %ax /* %ax: the KiB between 1 and 16 MiB; %bx: the blocks of 64 KiB above. */
    int $0x15
    jc failed
    movzwl %ax, %eax
    movzwl %bx, %ebx
    shl $6, %ebx
    add %ebx, %eax
    mov %eax, upper_kib

    mov $0x2401, %ax /* Enable the A20 line. */
    int $0x15
    cli
    lgdtl segment_table
    mov %cr0, %eax
    or $1, %al
    mov %eax, %cr0
    ljmp $8, $protected

failed:
    int $0x18 /* Let the firmware report that the disk cannot be booted. */

    .code32
protected:
    mov $16, %ax
    mov %ax, %ds
    mov %ax, %es
    mov %ax, %ss
    mov $multiboot, %ebx
    jmp _start

    .balign 8
segments:
    .quad 0, 0x00cf9a000000ffff, 0x00cf92000000ffff
read_request:
    .word 16, program_sectors, 0, 0x7e0
    .quad 1
multiboot:
    .long 0, 0
upper_kib:
    .long 0, 0, arguments
segment_table:
    .word 3 * 8 - 1
    .long segments
arguments:
    .asciz "vmpool.commands=1"

    .org 446 /* An empty partition table. */
    .org 510
    .word 0xaa55

    .section .note.GNU-stack, "", @progbits
