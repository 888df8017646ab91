"""The rules that decide which island reads which samples."""
