"""What kind of transition a crystal may have, and where its runs show one."""
