"""What keeps an application from ending a branch unnoticed."""
